"""Text files in all the encodings that users' programs write."""

import pytest

from topology.text import NotTextError, text_of


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings(encoding):
    assert text_of("one\r\ntwö\rthree\n".encode(encoding)) == "one\ntwö\nthree\n"


def test_no_content_is_no_text():
    assert text_of(b"") == ""


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("one\ntwö\n".encode("cp1252"), r":2: not UTF-8.*save"),
        (b"PK\x03\x04 and more", ": is a spreadsheet"),
        (bytes(100), ": is not a text file"),
        (b"\0", ": is not a text file"),
        ("one".encode("utf-16")[:-1], ": is cut off or damaged"),
    ],
)
def test_others_are_refused(content, message):
    with pytest.raises(NotTextError, match=message):
        text_of(content)
