"""Extracts the deployment steps from the manual."""

from tests.docs.page_runner import DOCS, shell_blocks


def section(page: str, heading: str) -> str:
    _, text = (DOCS / page).read_text().split(f"\n## {heading}\n")
    return text.partition("\n## ")[0]


def steps(text: str) -> list[str]:
    """Return the shell blocks of a section."""
    return [block for block, _ in shell_blocks(text)]


SYSTEMD = section("operate/deploy.md", "systemd")
CONTAINERS = section("operate/deploy.md", "Containers")
KUBERNETES = section("operate/deploy.md", "Kubernetes")
THREE_MACHINES = section("controllers-and-groups/by-hand.md", "On three machines")
