from twisted_kv.mapreduce.examples import word_count


def test_words_are_counted_in_lower_case():
    assert [*word_count.map("k", "Größe, größe!\r\n_x")] == [("größe", 1), ("größe", 1), ("_x", 1)]
    assert word_count.reduce("größe", [1, 1]) == 2
