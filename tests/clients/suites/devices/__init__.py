"""MQTT and TLS libraries at their defaults, each behind a small driver program.

A driver sets only what its library requires, and the session type. All drivers take the same arguments:

    receive URL CLIENT_ID clean|persistent
        Subscribes to `commands/CLIENT_ID` at QoS 1, and prints {"subscribed": true}. The payload of a command is
        "NUMBER MILLISECONDS PADDING". The handler takes that long, and then prints {"handled": NUMBER}. The driver
        exits when its connection is lost, unless the library reconnects by default.

    wake URL CLIENT_ID COUNT
        Wakes COUNT times, with 200 ms of sleep in between. Each time it connects, subscribes to `commands/CLIENT_ID`,
        publishes the number of the wake to `readings/CLIENT_ID`, and disconnects as soon as the library reports
        success. The QoS is that number modulo 3.

URL has the scheme tcp, ws or wss. Environment variables make each runtime trust the broker's CA by default.

A TLS library has no MQTT client, so its driver is c/firmware.c. It takes the CA's certificate first, and a port in
place of the URL.
"""
