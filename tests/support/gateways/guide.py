"""The environment in which the manual's examples call a gateway."""

import os


def environment(url: str) -> dict[str, str]:
    """Return the variables for a program that calls the gateway at `url`. No proxy may come between."""
    return {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | {"GATEWAY": url}
