"""The saved corpus stays small."""

from fuzz import corpus

from swarm.util.lookup import lookup


def test_the_corpus_and_the_findings_fit_their_limit():
    files = [*corpus.SAVED.iterdir(), *corpus.SAVED.with_name("findings").glob("*/*")]
    assert 0 < sum(path.stat().st_size for path in files) < corpus.MAX_BYTES


def test_minimising_keeps_the_shortest_input_for_each_branch():
    def target(data):
        lookup("thing", data.decode(), [("abc", "name")], lambda item: item)

    kept = corpus.minimise(target, [b"a", b"ab", b"abc", b"name", b"x", b"xyz"])
    assert sorted(kept) == [b"a", b"abc", b"name", b"x"]
