"""Links between hosts can be cut and restored."""

from twisted_kv.simulation.world.links import Links


def test_only_the_host_on_a_bridge_reaches_both_sides():
    links = Links()
    links.bridge(["a", "b"], ["c", "d"], "b")
    assert links.is_cut("a", "c")
    assert links.is_cut("d", "a")
    assert not any(links.is_cut("b", other) or links.is_cut(other, "b") for other in "acd")


def test_in_a_ring_each_host_reaches_its_two_neighbours():
    links = Links()
    links.ring("abcde")
    seen = {a: {b for b in "abcde" if a != b and not links.is_cut(a, b)} for a in "abcde"}
    assert seen == {"a": set("be"), "b": set("ac"), "c": set("bd"), "d": set("ce"), "e": set("da")}


def test_links_can_be_restored_one_by_one():
    links = Links()
    links.partition("a", "bc")
    for number, (source, target) in enumerate(links.cuts):
        assert links.is_cut(source, target)
        links.restore_link(source, target)
        assert len(links.cuts) == 3 - number
    links.restore_link("a", "b")
