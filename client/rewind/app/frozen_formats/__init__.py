"""Frozen formats: what `rewind.app` stores in events, beside the application's data. These formats never change.

Stored events outlive every release, and idempotency keys are derived from them. So the code here may be rewritten only
if it still writes the same bytes, and gives the same meaning to all that was ever written.
"""
