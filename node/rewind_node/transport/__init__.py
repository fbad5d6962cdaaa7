"""The sockets of a node: those that it listens on, and those that it dials."""

from rewind_node.transport.transport import Transport

__all__ = ["Transport"]
