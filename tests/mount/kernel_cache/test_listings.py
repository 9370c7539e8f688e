"""Directory listings in the kernel's cache, and their expiry."""

from scoutfs.mount.kernel_cache.listings import ReaddirCache


def test_listings_expire_in_the_order_of_their_replies():
    listings = ReaddirCache(300)
    assert listings.deadline == float("inf")
    for now, ino in enumerate((1, 2, 3, 1)):
        listings.hand_out(ino, now)
    assert listings.deadline == 301
    assert listings.take_useless(300) == []
    assert sorted(listings.take_useless(302)) == [(2, 1), (3, 2)]


def test_a_listing_is_useless_when_one_of_its_inodes_is_evicted():
    listings = ReaddirCache(300)
    listings.hand_out(1, 0)
    assert not listings.lacks_attributes(2), "it was not listed"
    assert listings.lacks_attributes(1)
    assert not listings.lacks_attributes(1), "that is known"
    useless = listings.take_useless(5)
    assert useless == [(1, 0)]
    assert 1 in listings, "the notification was not sent yet"
    listings.forgotten(useless)
    assert 1 not in listings
    assert not listings.lacks_attributes(1)


def test_a_listing_that_is_renewed_during_the_notification_stays():
    listings = ReaddirCache(300)
    listings.hand_out(1, 0)
    listings.lacks_attributes(1)
    useless = listings.take_useless(5)
    listings.hand_out(1, 6)
    listings.forgotten(useless)
    assert 1 in listings


def test_recent_listings_are_returned_for_a_repeated_notification():
    listings = ReaddirCache(300)
    for ino, now in ((1, 0), (2, 10), (3, 10)):
        listings.hand_out(ino, now)
    assert listings.lose([1, 2, 4], 9) == [2]
    assert [ino in listings for ino in (1, 2, 3)] == [False, False, True]
