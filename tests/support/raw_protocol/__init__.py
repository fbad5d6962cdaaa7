"""Messages of the clients' protocol, built and sent without the client library."""
