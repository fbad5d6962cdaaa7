"""The stores that are compared: the servers and a client of each. `system.py` says what is asked of them."""
