from twisted_kv.mapreduce.examples import inverted_index


def test_a_text_is_listed_once_for_each_word():
    assert sorted(inverted_index.map("k", "b A, a")) == [("a", "k"), ("b", "k")]
    assert inverted_index.reduce("a", ["j", "k"]) == ["j", "k"]
