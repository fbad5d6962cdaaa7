"""Installing Rewind as operators do: the commands in the files of `deploy/`, and containers to run them in."""
