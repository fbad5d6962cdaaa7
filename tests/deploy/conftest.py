"""Leaves out the tests that need further programs."""

collect_ignore = ["installed", "kubernetes"]  # `tox -e deploy,container,kubernetes` names their files
