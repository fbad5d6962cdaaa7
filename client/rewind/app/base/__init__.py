"""Code that all of `rewind.app` uses: runtimes, deadlines, failures, background work and the logger."""
