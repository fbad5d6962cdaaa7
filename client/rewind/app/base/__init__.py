"""What all parts of `rewind.app` share: runtimes, deadlines, background work, timer events and the logger."""
