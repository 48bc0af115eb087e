"""The features of the protocol `rounds`. Each is a part that uses only the public names of the loop and its shell.

`protocols/round_parts.py` has their interfaces, and `factory.py` puts them together.
"""
