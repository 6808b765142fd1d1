"""Measurements behind the command line: accuracy under attack, speed, baselines, calibration."""
