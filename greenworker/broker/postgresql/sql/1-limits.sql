-- The limit store: see greenworker/limits/store.py.
--
-- Calls that count permits take turns on one advisory lock, and each statement after it sees all earlier calls. That
-- makes the limits exact under READ COMMITTED. Workers send their claims in batches, so the lock is seldom contended.

CREATE TABLE greenworker.permits (
    name text COLLATE "C",
    holder text COLLATE "C",
    lease_until float8 NOT NULL,
    state text,          -- this and the rest are the location of a unique lock's task
    queue text COLLATE "C",
    reported_at float8,
    state_since float8,
    PRIMARY KEY (name, holder)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX permits_expiring ON greenworker.permits (lease_until);

CREATE TABLE greenworker.side_queues (entry text COLLATE "C" PRIMARY KEY, mark bigint NOT NULL);  -- in microseconds
CREATE INDEX side_queues_by_mark ON greenworker.side_queues (mark);

-- Purged queues and revoked tasks, which make unique locks stale.
CREATE TABLE greenworker.removals (
    kind text COLLATE "C",
    name text COLLATE "C",
    reported_at float8 NOT NULL,
    PRIMARY KEY (kind, name)
);
CREATE INDEX removals_by_time ON greenworker.removals (kind, reported_at);

CREATE TABLE greenworker.rates (name text COLLATE "C" PRIMARY KEY, free_at float8 NOT NULL)
WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX rates_expiring ON greenworker.rates (free_at);

-- The states of circuit breakers and of debounced calls.
CREATE TABLE greenworker.states (
    kind text COLLATE "C",
    name text COLLATE "C",
    state text NOT NULL,
    is_open boolean NOT NULL,
    expires_at float8 NOT NULL,
    PRIMARY KEY (kind, name)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX states_expiring ON greenworker.states (expires_at);
CREATE INDEX states_open ON greenworker.states (expires_at) WHERE is_open;


-- Waits for the lock on one table, and returns the time after that.
CREATE FUNCTION greenworker.take_turn(subject regclass) RETURNS float8 LANGUAGE plpgsql SET lock_timeout = '10s' AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(1735879532, subject::oid::integer);  -- "gwkl"
    RETURN date_part('epoch', clock_timestamp());
END $$;

CREATE FUNCTION greenworker.mark_of(side text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN coalesce((SELECT mark::text FROM greenworker.side_queues WHERE entry = side), '');
END $$;

CREATE FUNCTION greenworker.mark(sides text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.permits');
BEGIN
    INSERT INTO greenworker.side_queues AS s SELECT DISTINCT unnest(sides), (now * 1e6)::bigint
    ON CONFLICT (entry) DO UPDATE SET mark = greatest(excluded.mark, s.mark + 1);
END $$;

-- With is_renewal, a claim that has lost its permit also marks its side queue, and one that has not keeps it listed.
CREATE FUNCTION greenworker.acquire(claims jsonb, is_renewal boolean, in_use_after float8)
RETURNS TABLE (holder text, mark text, state text, queue text, age float8, is_purged boolean, is_revoked boolean)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.permits');
    claim record;
    is_granted boolean;
BEGIN
    DELETE FROM greenworker.permits WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM greenworker.permits WHERE lease_until <= now ORDER BY lease_until
        LIMIT 100 + jsonb_array_length(claims)
    ));
    FOR claim IN SELECT * FROM jsonb_to_recordset(claims) AS (
        name text, holder text, lease float8, permits bigint, side text, will_defer boolean, prefix text,
        prefix_permits bigint, state text, queue text, age float8
    ) LOOP
        UPDATE greenworker.permits p SET lease_until = now + claim.lease
        WHERE name = claim.name AND p.holder = claim.holder AND lease_until + 0 > now;  -- + 0 rules out that index
        is_granted := FOUND;
        IF is_renewal AND is_granted THEN
            UPDATE greenworker.side_queues s SET mark = now * 1e6
            WHERE entry = claim.side AND s.mark + 0 < (now - in_use_after) * 1e6;
        ELSIF is_renewal AND claim.side <> '' THEN
            PERFORM greenworker.mark(ARRAY[claim.side]);
        END IF;
        holder := claim.holder;
        IF NOT is_granted THEN
            SELECT coalesce(min(p.holder), ''), count(*) < claim.permits AND (
                claim.prefix = '' OR count(*) FILTER (WHERE starts_with(p.holder, claim.prefix)) < claim.prefix_permits
            )
            INTO holder, is_granted FROM greenworker.permits p WHERE name = claim.name AND lease_until + 0 > now;
            IF is_granted THEN
                holder := claim.holder;
                INSERT INTO greenworker.permits VALUES (claim.name, claim.holder, now + claim.lease)
                ON CONFLICT ON CONSTRAINT permits_pkey DO UPDATE SET lease_until = excluded.lease_until, state = NULL;
            ELSIF claim.will_defer AND NOT is_renewal THEN
                PERFORM greenworker.mark(ARRAY[claim.side]);
            END IF;
        END IF;
        state := NULL;
        is_purged := false;
        is_revoked := false;
        IF is_granted AND claim.state IS NOT NULL THEN
            UPDATE greenworker.permits p
            SET state = claim.state, queue = claim.queue, reported_at = now, state_since = now - claim.age
            WHERE name = claim.name AND p.holder = claim.holder;
        ELSIF NOT is_granted THEN
            is_revoked := EXISTS (SELECT FROM greenworker.removals WHERE kind = 'revoked' AND name = holder);
            SELECT p.state, p.queue, now - state_since, p.state IS NOT NULL AND EXISTS (
                SELECT FROM greenworker.removals r
                WHERE kind = 'purged' AND r.name = p.queue AND r.reported_at + 0 >= p.reported_at
            )
            INTO state, queue, age, is_purged
            FROM greenworker.permits p WHERE name = claim.name AND p.holder = acquire.holder;
        END IF;
        mark := CASE claim.side WHEN '' THEN '' ELSE greenworker.mark_of(claim.side) END;
        RETURN NEXT;
    END LOOP;
END $$;

CREATE FUNCTION greenworker.release(claims jsonb) RETURNS SETOF text LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    claim record;
    mark text;
BEGIN
    PERFORM greenworker.take_turn('greenworker.permits');
    FOR claim IN SELECT * FROM jsonb_to_recordset(claims) AS (name text, holder text, side text, mark text) LOOP
        mark := nullif(greenworker.mark_of(claim.side), claim.mark);
        IF mark IS NULL THEN
            DELETE FROM greenworker.permits WHERE name = claim.name AND holder = claim.holder;
        END IF;
        RETURN NEXT mark;
    END LOOP;
END $$;

CREATE FUNCTION greenworker.forget_side_queue(side text, last_mark text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM greenworker.take_turn('greenworker.permits');
    DELETE FROM greenworker.side_queues WHERE entry = side AND mark::text = last_mark;
    RETURN FOUND;
END $$;

CREATE FUNCTION greenworker.record_removals(of_kind text, names text[], most integer) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.permits');
BEGIN
    INSERT INTO greenworker.removals AS r
    SELECT of_kind, name, now + max(place) * 1e-6 FROM unnest(names) WITH ORDINALITY AS given (name, place) GROUP BY name
    ON CONFLICT (kind, name) DO UPDATE SET reported_at = greatest(r.reported_at, excluded.reported_at);
    DELETE FROM greenworker.removals WHERE kind = of_kind AND reported_at <= (
        SELECT reported_at FROM greenworker.removals WHERE kind = of_kind ORDER BY reported_at DESC OFFSET most LIMIT 1
    );
END $$;

-- The arithmetic is that of next_starts in greenworker/limits/store.py.
CREATE FUNCTION greenworker.reserve_starts(claims jsonb, horizon float8) RETURNS TABLE (delay float8, count integer)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.rates');
    claim record;
    credit float8;
    free float8;
BEGIN
    DELETE FROM greenworker.rates WHERE free_at < now;
    FOR claim IN SELECT * FROM jsonb_to_recordset(claims) AS (name text, step float8, wanted integer, burst bigint) LOOP
        credit := (claim.burst - 1) * claim.step;
        SELECT free_at INTO free FROM greenworker.rates WHERE name = claim.name;
        IF free IS NULL OR free < now OR free > now + horizon + claim.step + credit THEN
            free := now;
        END IF;
        count := least(claim.wanted, greatest(0, floor((now + horizon + credit - free) / claim.step) + 1));
        delay := free - credit - now;
        IF count <> 0 THEN
            INSERT INTO greenworker.rates VALUES (claim.name, free + count * claim.step)
            ON CONFLICT (name) DO UPDATE SET free_at = excluded.free_at;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Replaces each state that is still old, and returns those that are stored now. A missing one is empty.
CREATE FUNCTION greenworker.swap_states(of_kind text, swaps jsonb) RETURNS SETOF text LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    now float8 := greenworker.take_turn('greenworker.states');
    swap record;
    stored text;
BEGIN
    DELETE FROM greenworker.states WHERE expires_at <= now;
    FOR swap IN
        SELECT * FROM jsonb_to_recordset(swaps) AS (name text, old text, new text, ttl float8, is_open boolean)
    LOOP
        stored := coalesce((SELECT state FROM greenworker.states WHERE kind = of_kind AND name = swap.name), '');
        IF stored = swap.old THEN
            stored := swap.new;
            INSERT INTO greenworker.states VALUES (of_kind, swap.name, stored, swap.is_open, now + swap.ttl)
            ON CONFLICT (kind, name) DO UPDATE
            SET state = excluded.state, is_open = excluded.is_open, expires_at = excluded.expires_at;
        END IF;
        RETURN NEXT stored;
    END LOOP;
END $$;
