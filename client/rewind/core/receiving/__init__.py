"""A subscription's start, its receive buffer, and feeds that several subscriptions share."""
