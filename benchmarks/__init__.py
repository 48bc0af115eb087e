"""The programs behind the manual's figures. `python -m benchmarks` lists them by topic.

`launcher.py` starts their swarms, `measuring.py` has their common tools, and `tasks/` has the models that they train.
`page_parts.py` writes their results into a page.
A file such as `large_hivemind.py` is another library's side of the benchmark `large`.
"""
