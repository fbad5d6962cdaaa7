"""What all parts of `rewind.app` share: runtimes, deadlines, failures, background work, timer events and the logger."""
