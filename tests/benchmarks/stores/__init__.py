"""The stores that are compared: the servers and a client of each. `system.py` defines their interface."""
