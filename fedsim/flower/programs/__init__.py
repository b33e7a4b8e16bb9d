"""What ``fedsim superlink`` and ``fedsim supernode`` add to Flower's programs.

- ``expiry`` warns before certificates expire;
- in the superlink, ``reply_filter`` and ``lost_answers`` handle requests, and ``transfer_times`` measures transfers;
- in a supernode, ``node_clock`` provides the superlink's time, and ``task_runner`` starts tasks quickly;
- in a supernode and the process of its tasks, ``freed_answers`` keeps the memory from growing;
- in both programs, ``proxies`` keeps local traffic away from a web proxy.
"""
