"""The command ``python -m benchmarks``. It imports only the benchmark that it runs, since some need extras."""

import ast
from importlib import import_module
from pathlib import Path
from typing import Final

import click

from benchmarks.shared.command_line import main

FILES: Final = {file.stem.replace("_", "-"): file for file in sorted(Path(__file__).parent.glob("[a-z]*.py"))}
"""Name of a benchmark → its module."""


class Benchmarks(click.Group):
    """Has a command for each module."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in FILES:
            return None
        try:
            command: click.Command = import_module(f"benchmarks.{FILES[cmd_name].stem}").command
        except ModuleNotFoundError as error:
            raise click.ClickException(
                f"{cmd_name} needs the package {error.name}: see docs/internals/benchmarks.md"
            ) from None
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        docstrings = {name: ast.get_docstring(ast.parse(file.read_text())) or "" for name, file in FILES.items()}
        with formatter.section("Benchmarks"):
            formatter.write_dl([(name, text.partition("\n")[0]) for name, text in docstrings.items()])


benchmarks: Final = Benchmarks(
    help="Run a benchmark on this machine. Use NAME --help to list its options.",
    subcommand_metavar="NAME ...",
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True, "max_content_width": 120},
)

if __name__ == "__main__":
    main(benchmarks)
