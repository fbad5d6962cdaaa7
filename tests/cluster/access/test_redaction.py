"""The redaction of secrets from errors and logs."""

from base64 import b64encode
from random import Random

from rewind_cluster.access.keys import without_secrets


def test_secrets_are_redacted_and_long_names_are_not():
    random, name = Random(1), "InvoiceNotificationsForEuropeanCustomersV2"
    secrets = ["ab" * 32, *(random.randbytes(32).hex() for _ in range(100))]
    secrets += [b64encode(random.randbytes(30), b"+0").decode() for _ in range(100)]

    assert {without_secrets(f"{name}: {secret}") for secret in secrets} == {f"{name}: …"}
