"""A member that is a job of several ranks, each with a part of every tensor.

A plain member is a job of one rank and DDP one in which every part is whole, so all use this code.
"""
