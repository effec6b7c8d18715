<?php
// Short trials of PHP libraries, as Debian packages them. Takes the addresses of three nodes, and prints TAP.

use Illuminate\Cache\RedisStore as LaravelStore;
use Illuminate\Cache\Repository;
use Illuminate\Redis\RedisManager;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\Adapter\TagAwareAdapter;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore as LockStore;

require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

function expect($actual, $expected)
{
    if ($actual !== $expected) {
        throw new Exception(json_encode($actual) . ' is not ' . json_encode($expected));
    }
}

function address($node)
{
    return parse_url($_SERVER['argv'][1 + $node % 3]);
}

/** Ignores the result of SELECT, as many applications do. */
function connect($node, $database = 0)
{
    $client = new Redis();
    $client->connect(address($node)['host'], address($node)['port']);
    $client->select($database);
    return $client;
}

function laravel($node)
{
    $manager = new RedisManager(null, 'phpredis', ['default' => address($node) + ['database' => 1]]);
    return new Repository(new LaravelStore($manager, 'app'));
}

function symfony_lock($node, $name)
{
    return (new LockFactory(new LockStore(connect($node))))->createLock($name, 600, false);
}

function check_symfony_tags($adapt)
{
    [$writer, $invalidator, $reader] = array_map(fn ($node) => $adapt(connect($node)), [0, 1, 2]);
    foreach (range(0, 19) as $number) {
        expect($writer->save($writer->getItem("item$number")->set('value')->tag('tag' . $number % 4)), true);
    }
    expect($invalidator->invalidateTags(['tag0', 'tag2']), true);
    foreach (range(0, 19) as $number) {
        expect($reader->getItem("item$number")->get(), $number % 2 ? 'value' : null);
    }
    expect($invalidator->clear(), true);
    expect($reader->hasItem('item1'), false);
}

$trials = [
    'phpredis_databases_are_separate' => function () {
        foreach (range(0, 15) as $database) {
            connect($database, $database)->set('site', "$database");
        }
        connect(0, 5)->flushDb();
        foreach (range(0, 15) as $database) {
            $client = connect($database + 1, $database);
            expect([$client->get('site'), $client->dbSize()], $database === 5 ? [false, 0] : ["$database", 1]);
        }
    },

    'phpredis_watch_guards_a_lock' => function () {
        [$holder, $rival] = [connect(0, 2), connect(1, 2)];
        foreach (range('a', 'l') as $key) {
            $holder->set($key, 'holder');
            $holder->watch($key);
            $rival->set($key, 'rival');
            expect([$holder->multi()->del($key)->exec(), $holder->get($key)], [false, 'rival']);
            $rival->watch($key);
            expect([$rival->multi()->del($key)->exec(), $holder->get($key)], [[1], false]);
        }
    },

    'laravel_flushes_a_tag' => function () {
        [$writer, $flusher, $reader] = array_map('laravel', [0, 1, 2]);
        $tags = fn ($number) => ['items', $number % 2 ? 'odd' : 'even'];
        foreach (range(0, 19) as $number) {
            $writer->tags($tags($number))->put("item$number", 'value', $number < 10 ? 600 : null);
        }
        // A flush also renames the tag, so only the keys show that it has deleted the values.
        $stored = fn () => count(connect(0, 1)->keys('*:item[0-9]*'));
        expect($stored(), 20);
        $flusher->tags('even')->flush();
        expect($stored(), 10);
        foreach (range(0, 19) as $number) {
            expect($reader->tags($tags($number))->get("item$number"), $number % 2 ? 'value' : null);
        }
    },

    'laravel_lock_has_one_holder' => function () {
        [$first, $second] = [laravel(0)->lock('job', 600), laravel(1)->lock('job', 600)];
        expect([$first->get(), $second->get(), $second->release()], [true, false, false]);
        expect([$first->release(), $second->get()], [true, true]);
    },

    'symfony_lock_has_one_holder' => function () {
        foreach (range('a', 'f') as $name) {
            [$first, $second] = [symfony_lock(0, $name), symfony_lock(1, $name)];
            expect([$first->acquire(), $second->acquire(), $second->acquireRead()], [true, false, false]);
            $first->refresh();
            expect([$first->isAcquired(), $second->isAcquired()], [true, false]);
            $first->release();
            expect($second->acquire(), true);
        }
    },

    'symfony_lock_is_shared_by_readers' => function () {
        [$first, $second, $writer] = array_map(fn ($node) => symfony_lock($node, 'file'), [0, 1, 2]);
        expect([$first->acquireRead(), $second->acquireRead(), $writer->acquire()], [true, true, false]);
        $first->release();
        $second->release();
        expect($writer->acquire(), true);
    },

    'symfony_tag_aware_adapter' => function () {
        check_symfony_tags(fn ($client) => new TagAwareAdapter(new RedisAdapter($client, 'app')));
    },

    'symfony_redis_tag_aware_adapter' => function () {
        check_symfony_tags(fn ($client) => new RedisTagAwareAdapter($client, 'app'));
    },
];

echo '1..', count($trials), "\n";
foreach (array_keys($trials) as $index => $name) {
    connect(0)->flushAll();
    try {
        $trials[$name]();
        echo 'ok ', $index + 1, " $name\n";
    } catch (Exception $error) {
        echo 'not ok ', $index + 1, " $name\n$error\n";
    }
}
