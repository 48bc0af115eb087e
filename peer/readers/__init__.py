"""Reads tables, texts and images from files as sites really have them.

Read `tables.py` first, or `media.py` for texts and images.
"""
