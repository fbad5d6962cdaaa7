"""Code that all of `rewind.app` uses: runtimes, deadlines, failures, background work, timer events and the logger."""
