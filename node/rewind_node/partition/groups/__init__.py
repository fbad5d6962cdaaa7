"""Consumer groups on a partition's leader: members, requests and clean-up. Their stored state is in `applied`."""
