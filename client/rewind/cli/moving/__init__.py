"""`rewind import` from tables: the databases of other event stores, and CSV, Parquet or JSON files.

A `Source` runs a query, whose columns `selection` maps to an event's fields. `passes` reads it, `rows` converts each
row, `sequencer` orders the events, and the importer of JSON lines appends them. `proof` compares the context with them.
`move` has the order of these steps.
"""
