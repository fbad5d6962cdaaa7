"""The queries for the tables of other event stores."""
