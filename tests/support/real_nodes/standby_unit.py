"""The standby's unit as shell commands, for the tests that follow the manual without systemd."""

from installing.deploy_files import STANDBY_UNIT, commands, unit_words

NO_SYSTEMD = "systemctl() { :; }\n"


def install(*, beside_node: bool = False) -> str:
    """Return the commands that install the files, with the shell's `URL`, `ID` and `K`. Paths are still the unit's."""
    ((variables, key, *_),) = commands(STANDBY_UNIT)
    edits = ["s,^URL=.*,URL=$URL,; s/^ID=.*/ID=$ID/; s/^K=.*/K=${K:-1}/"]
    edits += ["s/^#REWIND_DATA_DIR/REWIND_DATA_DIR/"] if beside_node else []
    template = STANDBY_UNIT.with_name("standby.env").read_text("utf-8")
    target = variables.split()[-1]
    return f"install -D /dev/null {target}\nsed \"{'; '.join(edits)}\" >{target} <<'END'\n{template}END\n{key}\n"


def start(port: int) -> str:
    """Return the commands that become the standby, with HTTP at a port."""
    (file,), (program, *words) = unit_words("EnvironmentFile", STANDBY_UNIT), unit_words("ExecStart", STANDBY_UNIT)
    variables = f"set -a; HOST=$(hostname); . {file}; HTTP_LISTEN=127.0.0.1:{port}"
    return f"{variables}\nexec runuser -u rewind -- {program} {' '.join(words)}\n"
