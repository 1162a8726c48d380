-- Queues, messages and the sessions of their consumers.
--
-- Times are Unix times by this server's clock. Names are stored with JSON's escapes, so they are always ASCII.
--
-- The statistics of a queue's table are always out of date: it is empty now, and has a million rows a minute later.
-- Functions on the message path therefore leave the planner only index scans.

CREATE FUNCTION greenworker.unix_time() RETURNS float8 LANGUAGE sql STABLE
AS $$ SELECT date_part('epoch', statement_timestamp()) $$;

CREATE TABLE greenworker.queues (
    name text COLLATE "C" PRIMARY KEY,
    expires_after float8,  -- seconds without a consumer after which the queue is deleted; NULL: never
    expires_at float8,
    message_ttl float8     -- seconds
);
CREATE INDEX queues_expiring ON greenworker.queues (expires_at) WHERE expires_at IS NOT NULL;

CREATE TABLE greenworker.exchanges (name text COLLATE "C" PRIMARY KEY, type text NOT NULL);

CREATE TABLE greenworker.bindings (
    exchange text COLLATE "C",
    routing_key text COLLATE "C",
    queue text COLLATE "C",
    PRIMARY KEY (exchange, routing_key, queue)
);
CREATE INDEX bindings_of_queue ON greenworker.bindings (queue);

-- A message is ready, owned by a session, or parked until visible_at. Each state has a partial index, so a claim costs
-- the same behind a million messages. A large body is stored out of line, where a claim does not rewrite it.
CREATE TABLE greenworker.messages (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    owner bigint,
    ready_at float8 NOT NULL,            -- since when it waits
    visible_at float8,
    expires_at float8,
    rank integer NOT NULL,               -- the negated priority
    attempt integer NOT NULL DEFAULT 0,  -- the number of deliveries
    is_text boolean NOT NULL,            -- whether the body was given as text
    queue text COLLATE "C" NOT NULL,
    head bytea NOT NULL,                 -- the headers and properties, as JSON
    body bytea NOT NULL
) WITH (
    autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_cost_delay = 0,
    vacuum_truncate = false  -- that would lock out the workers
);
ALTER TABLE greenworker.messages ALTER head SET STORAGE EXTERNAL, ALTER body SET STORAGE EXTERNAL;
CREATE INDEX messages_ready ON greenworker.messages (queue, rank, id) WHERE owner IS NULL AND visible_at IS NULL;
CREATE INDEX messages_parked ON greenworker.messages (queue, visible_at, id) WHERE visible_at IS NOT NULL;
CREATE INDEX messages_owned ON greenworker.messages (owner) WHERE owner IS NOT NULL;
CREATE INDEX messages_expiring ON greenworker.messages (expires_at) WHERE expires_at IS NOT NULL AND owner IS NULL;

CREATE TABLE greenworker.sessions (
    id bigint PRIMARY KEY,
    epoch integer NOT NULL,  -- counts its reconnects, so that a call from a broken connection claims nothing
    lease float8 NOT NULL,   -- seconds
    lease_until float8 NOT NULL,
    overdue_at float8        -- when another consumer first noticed that it was not renewed
);

-- What recent calls of publish have returned, so that a sender can repeat one whose reply was lost.
CREATE TABLE greenworker.receipts (id bigint PRIMARY KEY, expires_at float8 NOT NULL, reached integer[] NOT NULL)
WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX receipts_expiring ON greenworker.receipts (expires_at);


-- Declaring and routing

CREATE FUNCTION greenworker.declare_queue(spec jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    now float8 := greenworker.unix_time();
    lifetime float8 := spec->>'expires_after';
    starts_timer boolean := lifetime IS NOT NULL AND (spec->>'expires_unused')::boolean;
    binding jsonb;
BEGIN
    LOOP  -- until the queue has not expired between the two statements
        INSERT INTO greenworker.queues
        VALUES (spec->>'name', lifetime, CASE WHEN starts_timer THEN now + lifetime END, (spec->>'message_ttl')::float8)
        ON CONFLICT DO NOTHING;
        EXIT WHEN FOUND OR NOT starts_timer;
        UPDATE greenworker.queues SET expires_at = now + expires_after WHERE name = spec->>'name';
        EXIT WHEN FOUND;
    END LOOP;
    FOR binding IN SELECT jsonb_array_elements(spec->'bindings') LOOP  -- [exchange, its type, routing key]
        INSERT INTO greenworker.exchanges VALUES (binding->>0, binding->>1) ON CONFLICT DO NOTHING;
        INSERT INTO greenworker.bindings VALUES (binding->>0, binding->>2, spec->>'name') ON CONFLICT DO NOTHING;
    END LOOP;
END $$;

CREATE FUNCTION greenworker.has_messages(queue_name text) RETURNS boolean LANGUAGE sql STABLE
SET enable_seqscan = off SET jit = off AS $$
    SELECT EXISTS (SELECT FROM greenworker.messages WHERE queue = queue_name AND owner IS NULL AND visible_at IS NULL)
        OR EXISTS (SELECT FROM greenworker.messages WHERE queue = queue_name AND visible_at IS NOT NULL)
        OR EXISTS (SELECT FROM greenworker.messages WHERE queue = queue_name AND owner IS NOT NULL)
$$;

-- Deletes a queue with all its messages.
CREATE FUNCTION greenworker.drop_queue(queue_name text) RETURNS void LANGUAGE sql
SET enable_seqscan = off SET jit = off AS $$
    DELETE FROM greenworker.queues WHERE name = queue_name;
    DELETE FROM greenworker.bindings WHERE queue = queue_name;
    DELETE FROM greenworker.messages WHERE queue = queue_name AND owner IS NULL AND visible_at IS NULL;
    DELETE FROM greenworker.messages WHERE queue = queue_name AND visible_at IS NOT NULL;
    DELETE FROM greenworker.messages WHERE queue = queue_name AND owner IS NOT NULL;
$$;

-- A message that is published meanwhile stays, and can be claimed: that does not need the queue's row.
CREATE FUNCTION greenworker.drop_if_empty(queue_name text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF greenworker.has_messages(queue_name) THEN
        RETURN false;
    END IF;
    DELETE FROM greenworker.queues WHERE name = queue_name;
    DELETE FROM greenworker.bindings WHERE queue = queue_name;
    RETURN true;
END $$;

-- Each word is matched with the dot before it, so that "#" can match zero words.
CREATE FUNCTION greenworker.topic_matches(pattern text, routing_key text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT pattern = routing_key OR '.' || routing_key ~ ('^' || string_agg(
        CASE word
            WHEN '*' THEN '[.][^.]*'
            WHEN '#' THEN '([.][^.]*)*'
            ELSE '[.]' || regexp_replace(word, '[^[:alnum:]]', E'\\\\\\&', 'g')
        END, '' ORDER BY place) || '$')
    FROM unnest(string_to_array(pattern, '.')) WITH ORDINALITY AS words (word, place)
$$;

-- Declares what a destination needs, and returns the queues that it leads to: [[name, message_ttl], ...].
CREATE FUNCTION greenworker.route(destination jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    exchange_name text := destination->>'exchange';
    key text := destination->>'routing_key';
    kind text;
    targets jsonb;
BEGIN
    IF destination ? 'queue' THEN
        PERFORM FROM greenworker.queues WHERE name = destination->'queue'->>'name';
        IF NOT FOUND THEN
            PERFORM greenworker.declare_queue(destination->'queue');
        END IF;
        IF exchange_name = '' AND key = destination->'queue'->>'name' THEN  -- also if it has just been dropped
            RETURN jsonb_build_array(
                jsonb_build_array(key, (SELECT message_ttl FROM greenworker.queues WHERE name = key))
            );
        END IF;
    END IF;
    IF exchange_name = '' THEN
        SELECT jsonb_build_array(jsonb_build_array(name, message_ttl)) INTO targets
        FROM greenworker.queues WHERE name = key;
        RETURN coalesce(targets, '[]');
    END IF;
    SELECT type INTO kind FROM greenworker.exchanges WHERE name = exchange_name;
    IF kind IS NULL AND destination->>'exchange_type' <> '' THEN
        kind := destination->>'exchange_type';
        INSERT INTO greenworker.exchanges VALUES (exchange_name, kind) ON CONFLICT DO NOTHING;
    END IF;
    SELECT jsonb_agg(DISTINCT jsonb_build_array(q.name, q.message_ttl)) INTO targets
    FROM greenworker.bindings b JOIN greenworker.queues q ON q.name = b.queue
    WHERE b.exchange = exchange_name AND coalesce(q.expires_at, 'Infinity') > greenworker.unix_time()
        AND CASE coalesce(kind, 'direct')
            WHEN 'direct' THEN b.routing_key = key
            WHEN 'topic' THEN b.routing_key = '#' OR greenworker.topic_matches(b.routing_key, key)
            ELSE true
        END;
    RETURN coalesce(targets, '[]');
END $$;


-- Publishing

-- Publishes all of batch.messages, or none. contents has each one's head and body, one after the other.
--
-- reached: for each message, its number of queues, or NULL if the delivery that it was to replace is gone.
-- unroutable: the index of a mandatory destination that leads to no queue. queues then lists some that exist.
CREATE FUNCTION greenworker.publish(
    batch jsonb, contents bytea, OUT reached integer[], OUT queues text[], OUT unroutable integer
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    now float8 := greenworker.unix_time();
    receipt bigint := batch->>'receipt';
    routes jsonb[];
    targets jsonb;
    message record;
    start integer := 1;
BEGIN
    queues := '{}';
    IF batch ? 'is_repeated' THEN
        SELECT r.reached INTO reached FROM greenworker.receipts r WHERE id = receipt;
        IF FOUND THEN
            RETURN;
        END IF;
    END IF;
    FOR i IN 0 .. jsonb_array_length(batch->'destinations') - 1 LOOP
        targets := greenworker.route(batch->'destinations'->i);
        IF targets = '[]' AND (batch->'destinations'->i->>'mandatory')::boolean THEN
            unroutable := i;
            queues := ARRAY(SELECT name FROM greenworker.queues ORDER BY name LIMIT 20);
            RETURN;
        END IF;
        routes[i] := targets;
        FOR j IN 0 .. jsonb_array_length(targets) - 1 LOOP
            queues := queues || (targets->j->>0);
        END LOOP;
    END LOOP;
    reached := '{}';
    FOR message IN SELECT * FROM jsonb_to_recordset(batch->'messages') AS (
        destination integer, head integer, body integer, is_text boolean, priority integer, delay float8, ttl float8,
        replaces bigint, attempt integer, owner bigint
    ) LOOP
        targets := routes[message.destination];
        IF message.replaces IS NOT NULL THEN
            DELETE FROM greenworker.messages WHERE id = message.replaces AND attempt = message.attempt
                AND coalesce(owner = message.owner, true);
            IF NOT FOUND THEN
                targets := NULL;
            END IF;
        END IF;
        FOR j IN 0 .. coalesce(jsonb_array_length(targets), 0) - 1 LOOP
            INSERT INTO greenworker.messages (queue, rank, ready_at, visible_at, expires_at, is_text, head, body)
            VALUES (
                targets->j->>0, -message.priority, now + coalesce(message.delay, 0), now + message.delay,
                now + coalesce(message.delay, 0) + least(message.ttl, (targets->j->>1)::float8), message.is_text,
                substring(contents FROM start FOR message.head),
                substring(contents FROM start + message.head FOR message.body)
            );
        END LOOP;
        reached := reached || jsonb_array_length(targets);
        start := start + message.head + message.body;
    END LOOP;
    IF receipt IS NOT NULL AND queues <> '{}' THEN  -- this fails if another attempt has got here first
        INSERT INTO greenworker.receipts VALUES (receipt, now + (batch->>'receipt_ttl')::float8, reached);
    END IF;
END $$;


-- Consuming

-- Returns the seconds until a queue has a message to claim: 0 if it has one now, and Infinity if none is parked.
CREATE FUNCTION greenworker.next_in(queue_name text) RETURNS float8 LANGUAGE plpgsql STABLE AS $$
BEGIN
    PERFORM FROM greenworker.messages WHERE queue = queue_name AND owner IS NULL AND visible_at IS NULL
    ORDER BY rank, id LIMIT 1;
    RETURN CASE WHEN FOUND THEN 0 ELSE greenworker.due_in(queue_name) END;
END $$;

CREATE FUNCTION greenworker.due_in(queue_name text) RETURNS float8 LANGUAGE plpgsql STABLE AS $$
DECLARE
    due float8;
BEGIN
    SELECT visible_at INTO due FROM greenworker.messages WHERE queue = queue_name AND visible_at IS NOT NULL
    ORDER BY visible_at LIMIT 1;
    RETURN greatest(0, coalesce(due, 'Infinity') - greenworker.unix_time());
END $$;

-- Acks delete messages. Requeues make them ready again, and releases also do not count the delivery. Returns the number
-- of those that were still these deliveries. Without a session, the owner is not checked.
CREATE FUNCTION greenworker.settle(kind text, session bigint, ids bigint[], attempts integer[]) RETURNS integer
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    settled integer;
BEGIN
    IF kind = 'ack' THEN
        DELETE FROM greenworker.messages
        WHERE id = ANY (ids) AND attempt = attempts[array_position(ids, id)] AND coalesce(owner = session, true);
    ELSE
        UPDATE greenworker.messages SET owner = NULL, attempt = attempt - (kind = 'release')::integer
        WHERE id = ANY (ids) AND attempt = attempts[array_position(ids, id)]
            AND coalesce(owner = coalesce(session, owner), false);
    END IF;
    GET DIAGNOSTICS settled = ROW_COUNT;
    RETURN settled;
END $$;

-- Writes call.settlements, and then claims from call.queues, which is [[name, count], ...], up to call.limit messages
-- and about call.bytes. With call.is_strict, no queue is read while an earlier one may have more. With call.no_ack, the
-- messages are deleted.
--
-- The last row is no message. Its attempt is the number of acks that came too late. Its next_in has that function's
-- result for each queue, or is NULL if the session has ended.
CREATE FUNCTION greenworker.settle_and_claim(call jsonb)
RETURNS TABLE (place integer, id bigint, attempt integer, is_text boolean, head bytea, body bytea, next_in float8[])
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    now float8 := greenworker.unix_time();
    session bigint := call->>'session';
    room integer := call->>'limit';
    bytes bigint := call->>'bytes';
    waits float8[] := '{}';
    late integer := 0;
    settlement record;
    queue_name text;
    wanted integer;
    locked integer;
    due_in float8;
    taken tid[];
    taken_bytes bigint;
BEGIN
    -- The lock keeps the session from ending, or from being resumed, until the claims are committed.
    PERFORM FROM greenworker.sessions s WHERE s.id = session AND epoch = (call->>'epoch')::integer FOR KEY SHARE;
    IF NOT FOUND THEN
        waits := NULL;
    END IF;
    FOR settlement IN
        SELECT * FROM jsonb_to_recordset(call->'settlements') AS (kind text, ids bigint[], attempts integer[])
    LOOP
        locked := greenworker.settle(settlement.kind, session, settlement.ids, settlement.attempts);
        IF settlement.kind = 'ack' THEN
            late := cardinality(settlement.ids) - locked;
        END IF;
    END LOOP;
    FOR i IN 0 .. jsonb_array_length(call->'queues') - 1 LOOP
        EXIT WHEN waits IS NULL;
        IF room <= 0 OR bytes <= 0 THEN
            waits := waits || 0::float8;
            CONTINUE;
        END IF;
        queue_name := call->'queues'->i->>0;
        wanted := least(room, (call->'queues'->i->>1)::integer);
        due_in := greenworker.due_in(queue_name);
        IF due_in = 0 THEN
            UPDATE greenworker.messages SET visible_at = NULL WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM greenworker.messages WHERE queue = queue_name AND visible_at <= now
                ORDER BY visible_at LIMIT greatest(wanted, 200) FOR UPDATE SKIP LOCKED
            ));
            due_in := greenworker.due_in(queue_name);
        END IF;
        -- Two statements, so that no plan can update more rows than the limit.
        SELECT count(*), array_agg(ctid) FILTER (WHERE before < bytes), sum(size) FILTER (WHERE before < bytes)
        INTO locked, taken, taken_bytes
        FROM (
            SELECT ctid, size, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before FROM (
                SELECT ctid, octet_length(m.body) AS size FROM greenworker.messages m
                WHERE queue = queue_name AND owner IS NULL AND visible_at IS NULL AND coalesce(expires_at > now, true)
                ORDER BY rank, m.id LIMIT wanted FOR UPDATE SKIP LOCKED
            ) AS first
        ) AS sized;
        IF locked > 0 AND call ? 'no_ack' THEN
            RETURN QUERY WITH claimed AS (DELETE FROM greenworker.messages m WHERE ctid = ANY (taken) RETURNING m.*)
            SELECT i, c.id, c.attempt + 1, c.is_text, c.head, c.body, NULL::float8[] FROM claimed c ORDER BY rank, c.id;
        ELSIF locked > 0 THEN
            RETURN QUERY WITH claimed AS (
                UPDATE greenworker.messages m SET owner = session, attempt = m.attempt + 1 WHERE ctid = ANY (taken)
                RETURNING m.*
            )
            SELECT i, c.id, c.attempt, c.is_text, c.head, c.body, NULL::float8[] FROM claimed c ORDER BY rank, c.id;
        END IF;
        room := room - coalesce(cardinality(taken), 0);
        bytes := bytes - coalesce(taken_bytes, 0);
        IF locked = wanted OR cardinality(taken) < locked THEN
            due_in := 0;
            IF call ? 'is_strict' THEN
                room := 0;
            END IF;
        END IF;
        waits := waits || due_in;
    END LOOP;
    RETURN QUERY SELECT NULL::integer, NULL::bigint, late, NULL::boolean, NULL::bytea, NULL::bytea, waits;
END $$;


-- Sessions

-- Ends a session, requeues its messages, and returns their number.
CREATE FUNCTION greenworker.end_session(session bigint) RETURNS integer LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    requeued integer;
BEGIN
    DELETE FROM greenworker.sessions WHERE id = session;
    UPDATE greenworker.messages SET owner = NULL WHERE owner = session;
    GET DIAGNOSTICS requeued = ROW_COUNT;
    RETURN requeued;
END $$;

-- Continues a session after a reconnect, and releases what it has claimed without receiving. False if it has ended.
CREATE FUNCTION greenworker.resume_session(session bigint, new_epoch integer, received bigint[]) RETURNS boolean
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    PERFORM FROM greenworker.sessions WHERE id = session FOR UPDATE;
    UPDATE greenworker.sessions SET epoch = new_epoch, lease_until = greenworker.unix_time() + lease, overdue_at = NULL
    WHERE id = session AND epoch < new_epoch;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    UPDATE greenworker.messages SET owner = NULL, attempt = attempt - 1
    WHERE owner = session AND id NOT IN (SELECT unnest(received));
    RETURN true;
END $$;

-- Renews a lease, and restarts the expiry timers of consumed queues, once a third of them has passed. Returns false if
-- the session has ended.
CREATE FUNCTION greenworker.renew_session(session bigint, consumed text[]) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    now float8 := greenworker.unix_time();
BEGIN
    UPDATE greenworker.sessions SET lease_until = now + lease, overdue_at = NULL
    WHERE id = session AND lease_until < now + lease * 2 / 3;
    UPDATE greenworker.queues SET expires_at = now + expires_after
    WHERE name = ANY (consumed) AND expires_at < now + expires_after * 2 / 3;
    RETURN EXISTS (SELECT FROM greenworker.sessions WHERE id = session);
END $$;

-- A consumer's periodic call. It renews its session, cleans up, and polls its queues. Usually it writes nothing.
--
-- missing: those of its queues that were deleted. requeued: the number of messages of dead consumers. has_more: whether
-- more is left to clean up.
CREATE FUNCTION greenworker.maintain(
    session bigint, consumed text[],
    OUT is_alive boolean, OUT next_in float8[], OUT missing text[], OUT requeued integer, OUT has_more boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    now float8 := greenworker.unix_time();
    batch CONSTANT integer := 1000;
    deleted integer;
    other record;
BEGIN
    is_alive := greenworker.renew_session(session, consumed);

    -- After an outage of this server, all leases have expired. So a session ends only if it has also been seen overdue
    -- for some seconds, in which a live consumer reconnects.
    requeued := 0;
    FOR other IN
        SELECT id, overdue_at FROM greenworker.sessions
        WHERE lease_until - least(5, lease / 3) < now
            AND (overdue_at IS NULL OR greatest(lease_until, overdue_at + least(5, lease / 3)) < now)
        LIMIT 10 FOR UPDATE SKIP LOCKED
    LOOP
        IF other.overdue_at IS NULL THEN
            UPDATE greenworker.sessions SET overdue_at = now WHERE id = other.id;
        ELSE
            requeued := requeued + greenworker.end_session(other.id);
        END IF;
    END LOOP;

    FOR other IN SELECT name FROM greenworker.queues WHERE expires_at <= now LIMIT 10 FOR UPDATE SKIP LOCKED LOOP
        PERFORM greenworker.drop_queue(other.name);
    END LOOP;
    DELETE FROM greenworker.messages WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM greenworker.messages WHERE expires_at <= now AND owner IS NULL
        ORDER BY expires_at LIMIT batch FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS deleted = ROW_COUNT;
    has_more := deleted = batch;
    DELETE FROM greenworker.receipts WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM greenworker.receipts WHERE expires_at <= now
        ORDER BY expires_at LIMIT batch FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS deleted = ROW_COUNT;
    has_more := has_more OR deleted = batch;

    next_in := ARRAY(SELECT greenworker.next_in(each) FROM unnest(consumed) AS each);
    missing := ARRAY(
        SELECT each FROM unnest(consumed) AS each WHERE (SELECT 1 FROM greenworker.queues WHERE name = each) IS NULL
    );
END $$;
