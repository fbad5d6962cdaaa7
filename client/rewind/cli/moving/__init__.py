"""`rewind import` from tables: the databases of other event stores, and CSV, Parquet or JSON files.

A `Source` runs a query, whose columns `selection` maps to an event's fields. `move` describes the steps from there.
"""
