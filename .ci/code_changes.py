"""Separates changes to code from changes to prose, comments and docstrings, for .ci/run.

python .ci/code_changes.py since COMMIT   prints the changed pages of the manual, and the files whose code has changed
python .ci/code_changes.py digest         prints a digest of all code in the work tree
"""

import ast
import hashlib
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

MANUAL = re.compile(r"README\.md|docs/.*\.(md|png|svg)")
PROSE = re.compile(rf"{MANUAL.pattern}|[^/]*\.md|.*/(README|RULES)\.md")
"""Other Markdown files are test data."""


class WithoutDocstrings(ast.NodeTransformer):
    """Removes all statements that are only a string, which includes the docstrings of attributes."""

    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) and isinstance(node.value.value, str) else node


def code_of(name: str, content: bytes | None) -> bytes | None:
    """Return the part of a file that is code; None for prose or a missing file."""
    if content is None or PROSE.fullmatch(name):
        return None
    if name.endswith(".py"):
        with suppress(SyntaxError, ValueError):
            return ast.dump(WithoutDocstrings().visit(ast.parse(content))).encode()
    return content


def current_code(name: str) -> bytes | None:
    """Return the code of a file in the work tree."""
    return code_of(name, Path(name).read_bytes() if Path(name).is_file() else None)


def committed_code(name: str, commit: str) -> bytes | None:
    """Return the code of a file in a commit."""
    shown = subprocess.run(["git", "show", f"{commit}:{name}"], capture_output=True, check=False)
    return code_of(name, None if shown.returncode else shown.stdout)


def files(command: str, *arguments: str) -> list[str]:
    """Return the files that a git command lists. Exit if it fails."""
    listed = subprocess.run(["git", command, "-z", *arguments], stdout=subprocess.PIPE, text=True, check=False)
    if listed.returncode:
        sys.exit(2)
    return listed.stdout.split("\0")[:-1]


if __name__ == "__main__":
    untracked = files("ls-files", "--others", "--exclude-standard")
    match sys.argv[1:]:
        case ["since", commit]:
            for name in files("diff", "--name-only", "--no-renames", commit, "--") + untracked:
                is_same = name.endswith((".py", ".md")) and current_code(name) == committed_code(name, commit)
                if MANUAL.fullmatch(name) or not is_same:
                    sys.stdout.write(f"{name}\n")
        case ["digest"]:
            digest = hashlib.sha256()
            for name in sorted(files("ls-files") + untracked):
                if (code := current_code(name)) is not None:
                    digest.update(f"{name}\0{len(code)}\0".encode() + code)
            sys.stdout.write(f"{digest.hexdigest()[:12]}\n")
        case _:
            sys.exit(__doc__)
