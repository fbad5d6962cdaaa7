"""Other systems on Linux: Windows under Wine, and Arm under qemu."""
