"""Recipes in which processes wait for each other. Each recipe's file has both the algorithm and the public class.

Start with `barrier.py`.

::

    barrier          N parties wait until all have arrived, round after round
    double_barrier   N parties enter a block together, and leave it together
    latch            waiters are released when a count reaches zero
    event            a flag that can be set, cleared and waited for
    branches         lets simultaneous callers of a barrier or latch change its count without taking turns
    confirmation     why and how the parties of both barriers show that they are alive, and the time that they get
"""
