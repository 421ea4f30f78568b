#!/usr/bin/env python3
"""Rejects nonstandard terms that have an established equivalent (`TERMS`)."""

import re
import subprocess
import sys
from pathlib import Path

# Banned patterns and their replacements.
TERMS = [
    (r"(?<![A-Za-z])[Oo]ffice(?![a-z])", "becoming leader, leadership transferred"),
    (r"\bis_puzzling\b", "cause_unknown"),
    (r"\bDoor(?:keeper)?\b", "Server, PeerServer"),
    (r"take(?:n)?_up|TakenUp", "recover"),
    (r"\bStanding\b", "NodeStatus"),
    (r"\bGates\b", "RequestLimits"),
    (r"(?i:farewell|hopeless)", "close, CLOSE_TIMEOUT; final, EXIT_CONFIG"),
    (r"\b[Pp]lant(?:s|ed)?\b", "injected bugs"),
    (r"\bWhether it bites\b", "detecting injected bugs"),
    (r"--tell\b", "--trace"),
    (r"\bHappening\b", "SimEvent"),
    (r"\bnot heard any more\b", "peer disconnected"),
    (r"\bno way to a coordinator\b", "cannot connect to coordinator"),
    (r"\btakes no writes\b", "log is not writable"),
    (r"\btaken into a group\b", "waiting to join a group"),
    (r"\bstopped telling\b", "closed the stream early"),
    (r"\bwords and signs\b", "tokens"),
    (r"[Pp]atien(?:ce|t)\b|PATIENCE", "timeout"),
    (r"\bSetback\b", "RequestError"),
    (r"\barrows? between rooms\b|\bstruct (?:Room|House|Hand)\b", "dependency rules; what a fixture stands in for"),
    (r"^\s*//[/!]? (?:Which|Why)\.$", "the meaning, or nothing"),
]
COMPILED = [(re.compile(pattern), instead) for pattern, instead in TERMS]


def problems(name, text):
    """Returns one message per banned term in the file `name`."""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        for pattern, instead in COMPILED:
            match = pattern.search(line)
            if match:
                found.append(f"{name}:{number}: {match[0].strip()!r}: the standard term is {instead}")
    return found


def selftest():
    for text in ["the leader took its office", "struct Door;", "make plants", "  /// Which.", "LONG_PATIENCE", "office_since_ms"]:
        assert problems("a.rs", text), text
    for text in ["an outdoor scene", "/// Which one it is.", "implant", "self.state"]:
        assert not problems("a.rs", text), text


def main():
    root = Path(__file__).resolve().parents[2]
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    listed = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, check=True).stdout.decode().split("\0")
    found = []
    for name in sorted(set(filter(None, listed))):
        path = root / name
        if not path.is_file() or path == Path(__file__).resolve():
            continue
        data = path.read_bytes()
        if b"\0" not in data:
            found += problems(name, data.decode(errors="replace"))
    for problem in found:
        print(f"words: {problem}", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
