"""Consumer groups on a partition's leader: members, their requests, and clean-up. Their stored state is in `applied`."""
