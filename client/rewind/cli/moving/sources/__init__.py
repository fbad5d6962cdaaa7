"""The SQL engines that read the rows of an import. Each is imported only when it is needed."""
