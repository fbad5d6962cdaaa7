"""Values from files of variables. Docker and Kubernetes pass on their quotes, and shells their carriage returns."""


def unquoted(text: str) -> str:
    """Return a value without the white space and the pair of quotes around it."""
    text = text.strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text
