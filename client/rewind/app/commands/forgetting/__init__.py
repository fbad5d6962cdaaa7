"""Forgetting persons. `search` finds their streams, `ownership` says whose an event is, `plan` what to erase of it."""
