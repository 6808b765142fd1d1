"""Print made-up chats of a help desk, in which each answer routes a request to a team.

python make_chats.py SEED > chats.jsonl
"""

import json
import random
import sys

REQUESTS = {
    "billing": ("I was charged twice for", "Please send the invoice for", "I want a refund for"),
    "shipping": ("I am still waiting for", "Where is the parcel with", "The courier has lost"),
    "repairs": ("There is a crack in", "I cannot switch on", "Smoke comes out of"),
}
PRODUCTS = ("lamp", "kettle", "printer", "bicycle", "radio", "camera", "heater", "phone")
GREETINGS = ("", "Hello. ", "Hi! ", "Good morning. ")
CHATS = 400

if __name__ == "__main__":
    generator = random.Random(sys.argv[1])
    for _ in range(CHATS):
        team = generator.choice([*REQUESTS])
        greeting, start, product = map(generator.choice, (GREETINGS, REQUESTS[team], PRODUCTS))
        messages = [
            {"role": "user", "content": f"{greeting}{start} my {product}."},
            {"role": "assistant", "content": json.dumps({"team": team})},
        ]
        print(json.dumps({"messages": messages}))
