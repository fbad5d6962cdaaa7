"""One Rewind server: storage, sockets, the loop, admin HTTP. See `docs/internals/node.md` for the map."""
