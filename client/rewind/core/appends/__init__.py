"""Appends: numbering, pipelining and retrying them until their outcome is known. Begin with `writer`."""
