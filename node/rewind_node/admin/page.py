"""The dashboard as one page, which has its style and its ES modules inside.

One response cannot mix two releases behind a load balancer, and needs no base path behind a proxy. So an import map has
each module as a `data:` URL. Such a URL is no base for a relative import, so `./name.js` becomes `name.js`.
"""

import json
import secrets
from pathlib import Path
from string import Template, punctuation
from urllib.parse import quote

FOLDER = Path(__file__).with_name("dashboard")
NOTHING_ALLOWED = "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_UNQUOTED = " " + "".join(set(punctuation) - set("%#?<"))  # The others have a meaning in a URL, or end the element.


class Page:
    """The dashboard. `scheme`: the URL scheme of its links to other nodes."""

    def __init__(self, scheme: str) -> None:
        imports = {path.name: _module_url(path) for path in sorted(FOLDER.glob("*.js"))}
        self._template = Template((FOLDER / "page.html").read_text("utf-8"))
        style = (FOLDER / "style.css").read_text("utf-8")
        self._parts = {"scheme": scheme, "style": style, "modules": json.dumps({"imports": imports})}

    def render(self) -> tuple[str, str]:
        """Return the page and its `Content-Security-Policy`.

        The policy allows only the page's own style and scripts, by a nonce, which imports inherit. Even injected markup
        could therefore run no code and load nothing.
        """
        nonce = secrets.token_hex(16)
        own = f"'nonce-{nonce}'"
        policy = f"{NOTHING_ALLOWED}; connect-src 'self'; img-src data:; style-src {own}; script-src {own}"
        return self._template.substitute(self._parts, nonce=nonce), policy


def _module_url(path: Path) -> str:
    source = path.read_text("utf-8").replace(' from "./', ' from "')
    return "data:text/javascript," + quote(f"{source}//# sourceURL={path.name}", safe=_UNQUOTED)
