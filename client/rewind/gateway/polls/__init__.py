"""`/v1/poll`: consumer groups for workers that speak only HTTP. The gateway is the member, in the workers' place.

polling     the route: which membership serves a request, how long it waits, and shutdown
membership  the gateway's membership in one group, and the memory of its partitions
leases      the events that workers hold, and the answers that settle them
receipts    the names of deliveries, and what happens to those of another gateway
"""
