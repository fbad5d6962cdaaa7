"""Request handlers for clients: subscriptions, consumer groups and operator commands."""
