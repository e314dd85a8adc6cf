"""TLS settings for machines whose clock may be wrong."""

import ssl

X509_V_FLAG_NO_CHECK_TIME = 0x200000


def ignore_dates(context: ssl.SSLContext) -> ssl.SSLContext:
    """Disable the check of certificate dates in a client's TLS context, and return the context.

    The key, chain and host name are still verified. Use this only with the cluster's own CAs. A board without
    a real-time clock gets the time from the server, but it must verify that server first. See
    X509_VERIFY_PARAM_set_flags(3).
    """
    context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
    return context
