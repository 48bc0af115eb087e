"""Jobs: a site joins once, and then runs each job as a further `Daemon` over its own connections.

service.py     follows the queue (`peer.core.jobs`); read it first
steps.py       takes one job from its arrival to its result
commands.py    answers `job submit`, `approve`, `decline`, `cancel`, `release` and `remove`
job.py         the description of a job, whose hash is its id
code.py        the archive of a job's files
attachments.py reads the files that a job names
board.py       reads and writes the posts in the shared state
records.py     what this site knows and has decided about each job, on disk
book.py        the same records in the daemon's memory
rows.py        describes a job for users
consent.py     what a job discloses, and which jobs run without a question
budget.py      the ε that a site's jobs have reserved or spent
files.py       serves and fetches the files of jobs
folder.py      writes a job's folder, and trims it at the end
readiness.py   finds the packages and the data that a job lacks at this site
run.py         one start of a job's daemon, with `transport.py`, `policy.py` and `ending.py`
waits.py       the words for what a running job waits for at this site
solo.py        the end of a run without other members, whose result is its metrics
failures.py    describes a failure without quoting records; `opening.py` decides that for a job with noise
results.py     a job's version, for the members that were not there at its end
comparison.py  compares the metrics of several jobs; `report_page.py` shows them
"""
