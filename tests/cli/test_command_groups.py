import click
from click.testing import CliRunner

from twisted_kv.cli.command_groups import SectionedGroup


@click.group(cls=SectionedGroup, order=["pear", "berries", "rye"])
def shop() -> None:
    """Sells things."""


FRUIT = shop.add_section("Fruit")
BREAD = shop.add_section("Bread")


@BREAD.command()
def rye() -> None:
    """Dark."""


@FRUIT.command("pear")
def pear_command() -> int:
    """Green."""
    return 7


@FRUIT.group()
def berries() -> None:
    """Small."""


@berries.command()
def currant() -> int:
    """Red."""
    return 8


def test_the_help_lists_the_commands_by_section() -> None:
    output = CliRunner().invoke(shop, ["--help"]).output
    lines = [line.split() for line in output[output.index("Fruit:") :].splitlines() if line]
    assert lines == [["Fruit:"], ["pear", "Green."], ["berries", "Small."], ["Bread:"], ["rye", "Dark."]]


def test_commands_of_a_section_can_be_called() -> None:
    assert CliRunner().invoke(shop, ["pear"], standalone_mode=False).return_value == 7
    assert CliRunner().invoke(shop, ["berries", "currant"], standalone_mode=False).return_value == 8
