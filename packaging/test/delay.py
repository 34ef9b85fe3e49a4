#!/usr/bin/env python3
"""Creates two TAP devices, and carries frames between them with a delay, for kernels without netem.

Usage: delay.py DEVICE DEVICE MILLISECONDS
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002


def open_tap(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return device


def carry(first: int, second: int, delay_s: float) -> None:
    frames: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while True:
        wait_s = max(0.0, frames[0][0] - time.monotonic()) if frames else None
        for device in select.select([first, second], [], [], wait_s)[0]:
            other = second if device == first else first
            frames.append((time.monotonic() + delay_s, other, os.read(device, 65536)))
        while frames and frames[0][0] <= time.monotonic():
            _, device, frame = frames.popleft()
            try:
                os.write(device, frame)
            except OSError:
                # The device is down, and the frame is lost as on a broken line.
                continue


if __name__ == "__main__":
    carry(open_tap(sys.argv[1]), open_tap(sys.argv[2]), float(sys.argv[3]) / 1000)
