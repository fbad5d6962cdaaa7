"""The gateway against that of the last release. `tox -e upgrade` installs that, and names it in `OLD_PYTHON`."""

import os
import subprocess

import pytest
from gateways.random_requests import assert_same_answers
from gateways.running import Caller
from long_runs import scaled


@pytest.mark.usefixtures("parser")
def test_random_valid_requests_get_the_same_answers_as_from_the_last_release(memory, caller):
    words = ["-P", "-m", "rewind", "--servers", memory.url, "--timeout", "60", "gateway", "--listen", "127.0.0.1:0"]
    with subprocess.Popen([os.environ["OLD_PYTHON"], *words], stdout=subprocess.PIPE, text=True) as old:
        try:
            assert_same_answers(memory.url, caller, Caller(old.stdout.readline().strip()), range(scaled(100)))
        finally:
            old.kill()
