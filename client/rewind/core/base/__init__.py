"""The parts that all others use: a connection, requests and their answers, rows of events, and retries."""
