"""`tokens_hdf5.py FILE [pause]` reads an HDF5 file for each line of the input, and answers "ok" or the error.

"append TOKEN" then adds a token, and "find TOKEN" looks for one.  Runs with the Python of Debian, which has h5py.
With "pause", it also answers "ok" in the middle of an append, and waits for another line.
"""

import os
import random
import sys
import time

import h5py


def opened(path, mode):
    """Open a file; HDF5 locks it with flock, and does not wait for the lock."""
    while True:
        try:
            return h5py.File(path, mode)
        except BlockingIOError:
            time.sleep(0.2 * random.random())


def answer(path, command, token):
    with opened(path, "r") as file:
        if (token.encode() in file["tokens"][:].tolist()) != (command == "find"):
            return f"wrong tokens for {command} {token}"
    if command == "append":
        with opened(path, "r+") as file:
            tokens = file["tokens"]
            tokens.resize((len(tokens) + 1,))
            if sys.argv[2:] == ["pause"]:
                print("ok", flush=True)
                sys.stdin.readline()
            tokens[-1] = token.encode()
            file.flush()
            os.fsync(file.id.get_vfd_handle())
    return "ok"


if __name__ == "__main__":
    if not os.path.exists(sys.argv[1]):
        with h5py.File(sys.argv[1], "x") as new:
            new.create_dataset("tokens", (0,), "S32", maxshape=(None,), chunks=(16,), fletcher32=True)
    for line in sys.stdin:
        try:
            print(answer(sys.argv[1], *line.split()), flush=True)
        except (OSError, KeyError, RuntimeError) as error:
            print(repr(error), flush=True)
