"""Leaves out the tests that need further programs."""

collect_ignore = ["installed"]  # `tox -e deploy,container` names its files
