"""Decodes text files that users write."""

import codecs

_MARKS = {  # longest first, because UTF-32's mark begins with UTF-16's
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_ARCHIVE = b"PK\x03\x04"
DELIMITERS = "\t;|,"  # between the cells of a table
HEAD_BYTES = 4096  # the part of a file that `encoding_of` examines


class NotTextError(ValueError):
    """The bytes are not readable text. The message starts with ":" or ":line:", so callers can prepend the path."""


def encoding_of(head: bytes) -> str:
    """Guess a file's encoding from its byte-order mark or zero bytes. The default is UTF-8.

    Raises `NotTextError` for a binary file.
    """
    head = head[:HEAD_BYTES]
    if head.startswith(_ARCHIVE):
        raise NotTextError(": is a spreadsheet or an archive, not plain text: save the table as CSV")
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    num_zeros = head.count(0)
    if num_zeros <= len(head) // 8:
        return "utf-8"
    if abs(num_zeros - len(head) // 2) > len(head) // 8:
        raise NotTextError(": is not a text file")
    return "utf-16-le" if head[1] == 0 else "utf-16-be"


def text_of(content: bytes) -> str:
    """Decode UTF-8 or UTF-16, with or without a byte-order mark, and turn all line ends into line feeds.

    Other code pages raise `NotTextError`, because the bytes do not reveal which one it is.
    """
    encoding = encoding_of(content)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise NotTextError(": is cut off or damaged: save it again, as UTF-8") from None
        line = content.count(b"\n", 0, error.start) + 1
        raise NotTextError(f":{line}: not UTF-8 text; save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
