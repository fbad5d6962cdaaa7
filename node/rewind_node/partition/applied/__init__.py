"""The state machine: all that committed entries build, and its snapshots. Begin with `applying`."""
