"""TLS settings of machines that may not know the time."""

import ssl

X509_V_FLAG_NO_CHECK_TIME = 0x200000


def ignore_dates(context: ssl.SSLContext) -> ssl.SSLContext:
    """
    Make a client check key, chain and name of servers but not their certificates' dates; return `context`.

    For a cluster's own CAs only: a board without RTC learns the time from the server that it has to verify first.
    Source: X509_VERIFY_PARAM_set_flags(3).
    """
    context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
    return context
