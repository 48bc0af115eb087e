"""The commands that look after a device: `doctor`, `service`, `backup`, `restore`, `leave` and `move`.

Each file is named after its command. `backup.py` is a good first one.
"""
