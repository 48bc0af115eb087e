"""The jobs of a site in each state, with words that are markup."""

from typing import Any

from peer.status.jobs import JobRow

MARKUP = "<img src=x onerror=document.title=1>"


def a_job(name: str, *arguments: str, **fields: Any) -> JobRow:
    command = ("python", "train.py", "{data}", *arguments)
    return JobRow(name=name, id=name.encode().hex(), program="train.py", command=command, gets_model=True, **fields)


JOBS = (
    a_job("narrow", "--width", "8", state="done", metric="accuracy", score=0.912, duration_s=22.0),
    a_job("marked", "--note", MARKUP, state="done", metric="<b>loss", score=0.25, duration_s=300.0),
    a_job("broken", "--width", "13", state="failed", detail=f"{MARKUP}: ValueError at train.py:5"),
    a_job("wide", "--width", "64", state="training", trains_here=True, started_s=0.0),
    a_job("unapproved", "--width", "16", detail="for an approval at south"),
)
