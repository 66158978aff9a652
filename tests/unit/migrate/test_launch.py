"""Docker's next command line, and the error with which it exits."""

from swarm.docker.process import without_flag
from swarmctl.migrate.launch import expand, parse_environment
from swarmctl.migrate.trial import MAX_QUOTED, last_error


def test_variables_are_read_and_expanded_as_by_systemd():
    text = "#NONE=x\nOPTS=\"--dns ::1 \\\n--label 'a=b c'\"\n ROOT=/my data \nQUOTED='-D'\n"
    words = ["$OPTS", "$NONE", "--data-root=${ROOT}", "$QUOTED"]
    expected = ["--dns", "::1", "--label", "a=b c", "--data-root=/my data", "-D"]
    assert list(expand(words, parse_environment(text))) == expected


def test_a_doubled_dollar_sign_is_text():
    words = ["$$A", "/a$${A}/$$${A}", "/b$A"]
    assert list(expand(words, {"A": "$$"})) == ["$A", "/a${A}/$$$", "/b$A"]


def test_a_flag_is_removed_in_every_spelling():
    words = ["-H", "a", "-Hb", "--host-gateway-ip", "c", "--host", "d", "--host=e", "-D"]
    assert without_flag(words, "host") == ["--host-gateway-ip", "c", "-D"]


def test_the_error_is_quoted_once_and_without_the_log():
    attempt = 'time="1" level=info msg="Starting up"\nfailed to start daemon: no\n'
    assert last_error(attempt * 3 + '{"level":"info"}') == "failed to start daemon: no"
    assert len(last_error("x" * 2 * MAX_QUOTED)) == MAX_QUOTED
