"""The report of a version: one self-contained HTML page. Read `version_page.py` first."""
