"""The engines that run the client core and its sockets, on a dedicated thread or on an event loop."""
