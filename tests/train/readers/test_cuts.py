"""Only the last line itself proves that a file was cut."""

import pytest

from peer.train.data.cut_files import TAIL_BYTES, proof_of_cut

LONG = "a,b,c\n" + "1,2,3\n" * (TAIL_BYTES // 5)
WHOLE = [
    ("csv", "a,b,c\n1,2,3\n4,5,6"),
    ("csv", "a,b,c\n1,2,3\n4,5,"),
    ("csv", "a;b\n1,5;2,5\n4;5"),
    ("csv", 'a,b\n1,"x"\n2,"y, ""z"""'),
    ("csv", 'a,b\n1,"x"\n2,"two\nlines"'),
    ("csv", 'a,b\n1,x\n2,5" disk'),
    ("csv", "a,b,c\n1,2\n1,2,3\n4,5"),
    ("csv", "a,b\n1,2\nSource: the office"),
    ("csv", "a,b\nx,y\n\nSource: the office"),
    ("csv", "a\n1\n2"),
    ("csv", "a,b"),
    ("csv", LONG + "4,5,6"),
    ("tsv", "a\tb\n1\tx, y\n2\tz"),
    ("tsv", 'a\tb\n1\tx\n2\t"Well'),
    ("jsonl", '{"a": 1, "b": 2}\n{"a": 2}'),
    ("jsonl", '{\n  "a": 1\n}'),
]
CUT = [
    ("csv", "a,b,c\n1,2,3\n4,5", "2 of 3 cells"),
    ("csv", "a;b;c\nx;2,5;3\ny", "1 of 3 cells"),
    ("csv", 'a,b\n1,"x"\n2,"y, z', "quote"),
    ("csv", 'a,b\n1,"x"\n2,"two\nli', "quote"),
    ("csv", LONG + "4,5", "2 of 3 cells"),
    ("tsv", "a\tb\tc\n1\t2\t3\n4\t", "2 of 3 cells"),
    ("jsonl", '{"a": 1}\n{"a": 2', "JSON"),
]


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_whole_and_cut_files(tmp_path, encoding, newline):
    for suffix, text, proof in [*((*one, "") for one in WHOLE), *CUT]:
        file = tmp_path / f"rows.{suffix}"
        file.write_text(text, encoding, newline=newline)
        found = proof_of_cut(str(file))
        assert proof in found if proof else not found, text[-40:]
