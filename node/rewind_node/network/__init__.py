"""The network: the sockets, and the connections to clients and other nodes.

The core does no I/O, so it sees only `frames`, `clients` and `peers`, which hold the state and the outgoing messages of
each connection. `transport` owns the sockets, with the help of the other modules.
"""
