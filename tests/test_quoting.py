"""Users' text stays text."""

from peer.quoting import excerpt, in_markdown, without_controls


def test_a_long_cell_is_cut_and_a_short_one_is_whole() -> None:
    assert excerpt("a\x1b\n") == r"'a\x1b\n'"
    assert excerpt("x" * 10**6) == f"'{'x' * 60}'…"


def test_only_controls_are_escaped() -> None:
    assert without_controls("a\x1b]0;b\x07\r\x9b\u202e") == r"a\x1b]0;b\x07\r\x9b\u202e"
    ordinary = "ไทย\tمی\u200cخواهم\u00a0é\n"
    assert without_controls(ordinary) == ordinary


def test_markdown_has_no_tags_links_or_new_lines() -> None:
    assert in_markdown("<script>\n# [a](b)|`") == r"&lt;script&gt; # \[a\](b)\|\`"
