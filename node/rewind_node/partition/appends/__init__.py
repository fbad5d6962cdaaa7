"""The leader's write path: validating appends, logging them, and answering them. Begin with `appender`."""
