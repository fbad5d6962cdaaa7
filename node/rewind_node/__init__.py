"""One Rewind server: storage, sockets, the loop, admin HTTP. See `docs/design/node.md` for the map."""
