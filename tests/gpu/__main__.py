"""Runs a command with the pretend GPU: python -m tests.gpu cuda murmuration doctor --gpu."""

import os
import sys

from tests.gpu import environment

device, *command = sys.argv[1:]
os.execvpe(command[0], command, os.environ | environment(device))
