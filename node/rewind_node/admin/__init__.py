"""The admin HTTP interface for operators and monitoring, served by a separate process."""
