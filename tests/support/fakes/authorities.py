"""A certificate authority as `openssl req -x509` makes it: without the extension for its key's usage."""

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization


def plain_certificate(authority: trustme.CA) -> str:
    """Return the authority's certificate in PEM, without that extension."""
    full = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    key = serialization.load_pem_private_key(authority.private_key_pem.bytes(), None)
    kept = [each for each in full.extensions if not isinstance(each.value, x509.KeyUsage)]
    builder = x509.CertificateBuilder().issuer_name(full.issuer).subject_name(full.subject).public_key(key.public_key())
    builder = builder.not_valid_before(full.not_valid_before_utc).not_valid_after(full.not_valid_after_utc)
    builder = builder.serial_number(full.serial_number)
    for each in kept:
        builder = builder.add_extension(each.value, each.critical)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
