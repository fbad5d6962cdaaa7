"""The handlers of all messages from clients and other nodes. `client_protocol` and `peer_protocol` dispatch them."""
